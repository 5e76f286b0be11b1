package requests

// ellipsis ends a text that was truncated.
const ellipsis = "…"
