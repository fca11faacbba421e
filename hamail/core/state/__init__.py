"""The replicated state machine: what each entry of the log changes, and the rules that it checks."""
