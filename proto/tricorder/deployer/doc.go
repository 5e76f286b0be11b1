// Package deployer contains the generated Tricorder messages for deploying modules
// and listing container processes. Names, numbers and types are defined upstream
// and must not change.
//
// It does not depend on gRPC. The services are in package deployersvc.
package deployer
