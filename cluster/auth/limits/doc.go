//go:build linux

// Package limits shares one server's memory and CPU between tenants.
//
// Every connection is a [Holding] of a tenant's account, and every account is in the pool of
// its class; see [Class]. Pools lend each other nothing, so callers without a grant can only
// crowd out their like. Other servers are exempt.
//
// # Memory
//
// A connection is charged for itself, its calls, the bytes that it has sent or not yet read,
// its decoded requests and its kernel buffers. Most of that happens below gRPC, frame by frame:
// gRPC buffers a request before any interceptor runs, and its connection window bounds nothing.
//
// An account that has used three quarters of its limit gets no new calls or connections. One
// that still grows beyond the limit loses the connection that grows. A full pool closes the
// largest connection of its largest account, so it always has room for a small tenant.
//
// # CPU
//
// Frames, bytes, connections and access reviews are priced in calls. When an account has spent
// more than its rate, the server stops reading its connections until the debt is paid. An
// abuser thus waits, instead of receiving errors that it could provoke in a loop.
//
// What a handler or a watch computes from the cluster's state can cost far more than its request.
// It runs in [Work], which measures it, and declares the memory of the result with [Keep].
//
// # Time
//
// A request must arrive within [requestTimeout]. A connection is closed if a call other than a
// tunnel moves almost none of its queued bytes for [stallTimeout].
package limits
