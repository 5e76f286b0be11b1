package feature

import (
	"slices"
	"strings"
	"unicode"
)

// sandboxes lists the container runtimes that give a pod a kernel of its own, by the words in
// the names of their containerd shims, runtime handlers and usual RuntimeClasses.
var sandboxes = []string{"firecracker", "gvisor", "kata", "runsc"}

// IsSandbox reports whether name, such as "kata-qemu" or "io.containerd.runsc.v1", belongs to a runtime
// whose pods do not use the network stack of the node's kernel. Other names prove nothing.
func IsSandbox(name string) bool {
	words := strings.FieldsFunc(name, func(r rune) bool { return !unicode.IsLetter(r) })
	return slices.ContainsFunc(words, func(word string) bool { return slices.Contains(sandboxes, word) })
}

// DescribeSandbox returns the predicate of a sentence that says why a pod of the runtime cannot be served.
func DescribeSandbox(runtime string) string {
	return "runs in a virtual machine or sandbox (runtime " + runtime + "), so trivet cannot see its traffic"
}
