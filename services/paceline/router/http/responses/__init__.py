"""OpenAI's Responses API: ``request`` translates it to a chat completion, and ``builder`` the chunks to events."""
