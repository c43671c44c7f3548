"""`cluster://siblings/APP`: the tables in a SQLite file that the processes of one host share."""
