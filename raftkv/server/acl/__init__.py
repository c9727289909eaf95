"""Users: their rights, the rules that change them, their rows, and the command ACL."""
