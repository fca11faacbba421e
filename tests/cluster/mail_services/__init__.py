"""Postfix and Dovecot beside other software and other instances."""
