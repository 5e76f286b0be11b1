// Package h2 finds the frames and header blocks of HTTP/2 without changing their bytes, and decodes the blocks.
//
// Unlike [golang.org/x/net/http2.Framer], it takes input in pieces of any size, can pass over bytes that
// were not seen, and leaves it to the receiver of a frame to judge it. It refuses only what hides the
// boundaries of a frame's parts.
package h2
