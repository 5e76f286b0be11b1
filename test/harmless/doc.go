// Package harmless checks that filters and catches lose and change no request of other callers
// (promise P10). It compares generated exchanges with a control port of the same real server, keeps
// running into idle timeouts, and uses servers that stall, restart and misbehave. It also checks
// that kept connections leave a developer who is away.
package harmless
