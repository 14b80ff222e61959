"""The tables of the catalog. They hold data and indexes, and do not import the commands."""
