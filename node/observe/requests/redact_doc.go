package requests

// ellipsis ends a text whose rest is left out.
const ellipsis = "…"
