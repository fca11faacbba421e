"""Carries out the commands of hamailctl. `hamail.cli.usage` declares their options and their help."""
