// Package files tests the stored formats of nodes, users and modules: that those of the released builds
// open whole, and that newer ones are refused and left as they are.
package files
