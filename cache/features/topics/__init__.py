"""Topics: messages for current subscribers, or kept for any reader."""
