// Package debugsvc contains the generated gRPC service
// metropolis.proto.api.NodeDebugService. Its messages are in package debugapi.
//
// Upstream renamed GetLogs to Logs; both are declared and are equivalent.
package debugsvc
