// Package harmless checks that filters and catches lose no request of other callers (promise
// P10), with real HTTP servers whose idle timeouts the callers keep running into,
// and with servers that stall, restart and misbehave.
package harmless
