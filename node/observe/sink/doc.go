// Package sink distributes the rows of modules to their destinations.
//
// A [Router] passes each block to every [Sink] and to the module's subscriptions,
// on the goroutine that reads the module's worker. No consumer blocks that
// goroutine, and no queue is shared between modules or consumers: rows that do not
// fit are dropped and counted for that module and consumer only.
//
// The subpackages postgres and prom, and package store, implement the sinks.
package sink
