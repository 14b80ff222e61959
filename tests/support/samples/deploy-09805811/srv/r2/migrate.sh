echo r2
