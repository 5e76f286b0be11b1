//go:build planted

package fault

import "os"

var planted = Bug(os.Getenv("TRIVET_PLANT"))

// Planted reports whether the bug is active in this process.
func Planted(b Bug) bool { return b == planted }
