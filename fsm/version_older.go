//go:build older

package fsm

// CommandVersion is lowered by the "older" build tag, which produces the binary
// that the rolling upgrade test starts from.
const CommandVersion uint32 = 1

func init() {
	for op, a := range appliers {
		if a.minVersion > CommandVersion {
			delete(appliers, op)
		}
	}
}
