// Package deployer tests the servers against the Tricorder deployer contract, using
// the independent agents of package peersim.
package deployer
