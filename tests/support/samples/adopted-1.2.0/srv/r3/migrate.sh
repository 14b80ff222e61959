echo r3
