"""The scale of a buffer's rewards, and the notice of those that outweigh all others."""
