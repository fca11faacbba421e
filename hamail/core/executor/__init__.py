"""The decisions of the executor, without I/O: events in, effects out. Start reading at `holder`."""
