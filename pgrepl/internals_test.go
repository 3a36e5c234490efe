package pgrepl

// SumTables lets a test change the schema between the snapshot and the reads.
var SumTables = sumTables
