// Package manager contains the generated messages of the Telepresence manager API.
// Names, numbers and types are defined upstream and must not change. Legacy fields
// remain declared to support Telepresence 2.20.
//
// It does not depend on gRPC. The services are in packages managersvc and agentsvc.
package manager
