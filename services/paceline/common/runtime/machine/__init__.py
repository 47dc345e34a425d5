"""What this machine offers a process: cores, memory, storage and ports."""
