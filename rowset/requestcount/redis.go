package requestcount

import "slices"

// Nonblocking is the route of Redis's XREAD and XREADGROUP if they were seen to lack the option BLOCK.
const Nonblocking = "without BLOCK"

var blockingReads = []string{"BLMOVE", "BLMPOP", "BLPOP", "BRPOP", "BRPOPLPUSH", "BZMPOP", "BZPOPMAX", "BZPOPMIN", "XREAD", "XREADGROUP"}

// IsBlockingRead reports whether a command of Redis can wait for another client to write.
func IsBlockingRead(command string) bool { return slices.Contains(blockingReads, command) }
