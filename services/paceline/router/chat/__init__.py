"""Chat as all frontends share it: messages, tools, and the handling of reasoning and tool calls in one request."""
