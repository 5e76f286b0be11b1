// Package tunnel defines the types shared by trivet's tunnel transports:
// connection IDs, idle timeouts, byte counters, error reasons and connection
// resets. The transports are in its subpackages.
package tunnel
