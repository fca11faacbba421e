"""`hamailctl plan`: the real decisions, run forward over supposed faults."""
