"""Images in a router: their files, and their place in a chat's prompt."""
