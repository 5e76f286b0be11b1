//go:build e2e

package needs

func init() { tagged = true }
