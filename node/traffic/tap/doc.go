//go:build linux

// Package tap serves catches and wiretaps from copies of a port's traffic, and so never
// redirects, holds or changes a request.
//
// A [Reader] gets the copies from a [Source], and package httpwatch finds the exchanges in them. For
// a catch, it keeps each exchange until the outcome is known, and sends those that match. For a
// wiretap, it sends requests as they arrive, or without a filter the whole input of each new
// connection, which need not be HTTP. Probes are left out.
//
// Nothing waits for a tap. All memory is bounded, and whatever is not checked or not delivered is
// counted for the tap's [Owner]. A copy never has a hole: it is whole, or it is dropped.
package tap
