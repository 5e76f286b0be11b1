// Package deployersvc contains the generated gRPC services of
// tricorder.deployer.servicepb, which node agents call. Their messages are in
// package deployer.
package deployersvc
