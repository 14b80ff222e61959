echo r1
