package rpcroles

import "trivet/internal/auth/pki"

const (
	debugSvc     = "/metropolis.proto.api.NodeDebugService/"
	rowSvc       = "/trivet.row.v1.Rows/"
	profilerSvc  = "/trivet.profile.v1.Profiler/"
	inspectorSvc = "/trivet.operator.v1.NodeInspector/"
)

// The roles that may connect to the services of a node. The slices must not be modified.
var (
	// Debuggers may connect to the debug service and to the inspector.
	Debuggers = roles(pki.RoleOperator, pki.RoleDebug)
	// Observers may connect to the services for rows and profiles. Viewers may not, because
	// rows can contain secrets, such as command lines.
	Observers = roles(pki.RoleClient, pki.RoleOperator, pki.RoleDebug)
)

// Node has the rule of each RPC that a node serves to users, by full method name. It must not be modified.
var Node = map[string]Rule{
	// Whoever loads an image can replace the one that a system pod runs next.
	debugSvc + "LoadImage":          {roles(pki.RoleOperator), ScopeRole, Changes},
	debugSvc + "GetDebugKubeconfig": {roles(pki.RoleOperator), ScopeRole, Changes},
	// The setting debug.allowOperators decides whether operators may make these three.
	debugSvc + "GetLogs": {Debuggers, ScopeRole, Reads},
	debugSvc + "Logs":    {Debuggers, ScopeRole, Reads},
	debugSvc + "Trace":   {Debuggers, ScopeRole, Measures},

	rowSvc + "Describe": {Observers, ScopeNamespace, Reads},
	rowSvc + "Scan":     {Observers, ScopeNamespace, Reads},
	rowSvc + "Watch":    {Observers, ScopeNamespace, Reads},
	// A module's status may name any namespace.
	rowSvc + "Status":      {Debuggers, ScopeRole, Reads},
	profilerSvc + "Record": {Observers, ScopeNamespace, Measures},

	inspectorSvc + "GetNodeActors":  {Debuggers, ScopeRole, Reads},
	inspectorSvc + "ProfileProcess": {roles(pki.RoleOperator), ScopeRole, Measures},

	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      {Observers, ScopePublic, Reads},
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": {Observers, ScopePublic, Reads},
}
