"""OpenVINO GenAI, which runs in a virtual environment of its own."""
