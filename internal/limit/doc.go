// Package limit bounds the connections that have not authenticated yet.
//
// Refusing connections at a limit lets the peers that arrived first lock out all
// others. A [Gate] instead admits every connection, and evicts the oldest one of the
// source that holds the most. A flood thus displaces its own connections. A peer that
// shares the flood's address has until that address's share turns over.
//
// A [Port] applies a Gate to a plaintext listener, and a [Rate] keeps a flood of requests
// from using up a rate limit.
// A [Quota] shares a resource among authenticated owners, and [Turns] the right to work.
// A [FrameReader] lets a gRPC server charge for a frame before it buffers it.
package limit
