"""The files and HTTP responses that GALA's programs exchange, apart from the plan."""
