"""The duties of one node: start, stop, repair, fence, and report to the log."""
