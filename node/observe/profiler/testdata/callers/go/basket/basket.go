// Package basket prices baskets.
package basket

import "crypto/sha256"

// Price returns a checksum.
//
//go:noinline
func Price(items []byte) [32]byte { return sha256.Sum256(items) }
