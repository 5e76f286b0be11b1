// Package agentsvc contains the generated gRPC service telepresence.agent.Agent,
// which clients use to reach a traffic agent directly. Its messages are in package
// manager.
package agentsvc
