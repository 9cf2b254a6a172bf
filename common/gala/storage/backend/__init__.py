"""Access to an object store: URIs, credentials, requests, conditional writes and errors."""
