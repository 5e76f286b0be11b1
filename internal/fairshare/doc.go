// Package fairshare divides the memory, descriptors and CPU time of a process between
// tenants that do not trust each other.
//
// A [Pool] has an [Account] for each tenant, and accounts can have children: a namespace has
// pods, and a pod has connections. No account has a fixed quota. It may grow while what it
// holds stays below a multiple of what is still free, so heavy users reach their limit first
// and always leave room for light ones. Packet switches share their buffers in this way
// (Choudhury and Hahne, "Dynamic Queue Length Thresholds", 1998).
//
// The traffic of pods pays for CPU time with [Account.Spend]. What a client asks for waits its
// turn instead: see [Account.Pace], [Account.StartWork] and [Account.StartCall].
//
// All methods are safe for concurrent use. A nil Pool or Account has no limits.
package fairshare
