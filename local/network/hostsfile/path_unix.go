//go:build unix

package hostsfile

// Path returns the path of the system's hosts file.
func Path() string { return "/etc/hosts" }
