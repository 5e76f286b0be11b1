//go:build !older

package fsm

// CommandVersion is the highest command version that this build supports. Version 2
// adds only the test-only UpgradeProbe operation.
const CommandVersion uint32 = 2
