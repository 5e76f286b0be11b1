package roles

// A Scope states how an RPC keeps a client within its namespaces.
type Scope int

const (
	// ScopeRole RPCs do more for some roles than for clients, so the role of a Kubernetes
	// user is confirmed on each call. It is the scope of all RPCs that clients cannot call.
	ScopeRole Scope = iota
	// ScopePublic RPCs reveal nothing about any namespace.
	ScopePublic
	// ScopeSession RPCs concern the caller's own session. They work without the
	// Kubernetes API server.
	ScopeSession
	// ScopeNamespace RPCs consult package grants in their handlers.
	ScopeNamespace
)

// scopes must list every RPC that clients can call.
var scopes = map[string]Scope{
	mgrSvc + "Version":                   ScopePublic,
	mgrSvc + "GetClientConfig":           ScopePublic,
	mgrSvc + "GetTelepresenceAPI":        ScopePublic,
	mgrSvc + "GetKnownWorkloadKinds":     ScopePublic,
	mgrSvc + "GetAgentImageFQN":          ScopePublic,
	mgrSvc + "GetLogs":                   ScopePublic,
	mgrSvc + "GetLicense":                ScopePublic,
	mgrSvc + "CanConnectAmbassadorCloud": ScopePublic,
	mgrSvc + "GetCloudConfig":            ScopePublic,
	mgrSvc + "UpdateIntercept":           ScopePublic,
	mgrSvc + "WatchClusterInfo":          ScopePublic,
	opSvc + "GetRevocations":             ScopePublic,
	enrollSvc + "Enroll":                 ScopePublic,
	enrollSvc + "Reauthenticate":         ScopePublic,
	enrollSvc + "Renew":                  ScopePublic,
	healthService + "Check":              ScopePublic,
	healthService + "Watch":              ScopePublic,
	healthService + "List":               ScopePublic,

	sessionSvc + "OpenSession":     ScopeSession,
	sessionSvc + "DeleteIntercept": ScopeSession,
	sessionSvc + "CloseSession":    ScopeSession,
	mgrSvc + "ArriveAsClient":      ScopeSession,
	mgrSvc + "Remain":              ScopeSession,
	mgrSvc + "Depart":              ScopeSession,
	mgrSvc + "RemoveIntercept":     ScopeSession,
	mgrSvc + "WatchDial":           ScopeSession,

	mgrSvc + "ReconnectClient":                 ScopeNamespace,
	mgrSvc + "GetAgentConfig":                  ScopeNamespace,
	mgrSvc + "WatchAgentPods":                  ScopeNamespace,
	mgrSvc + "WatchAgentPodsDelta":             ScopeNamespace,
	mgrSvc + "WatchAgentPodsInNamespacesDelta": ScopeNamespace,
	mgrSvc + "WatchAgents":                     ScopeNamespace,
	mgrSvc + "WatchAgentsDelta":                ScopeNamespace,
	mgrSvc + "WatchAgentsNS":                   ScopeNamespace,
	mgrSvc + "WatchIntercepts":                 ScopeNamespace,
	mgrSvc + "WatchInterceptsDelta":            ScopeNamespace,
	mgrSvc + "WatchWorkloads":                  ScopeNamespace,
	mgrSvc + "EnsureAgent":                     ScopeNamespace,
	mgrSvc + "PrepareIntercept":                ScopeNamespace,
	mgrSvc + "CreateIntercept":                 ScopeNamespace,
	mgrSvc + "GetIntercept":                    ScopeNamespace,
	mgrSvc + "Lookup":                          ScopeNamespace,
	mgrSvc + "LookupDNS":                       ScopeNamespace,
	mgrSvc + "Tunnel":                          ScopeNamespace,
	sessionSvc + "WatchSession":                ScopeNamespace,
	sessionSvc + "CreateIntercept":             ScopeNamespace,
	opSvc + "ListWorkloads":                    ScopeNamespace,
	opSvc + "Status":                           ScopeNamespace,
	carrierSvc + "GetRelayTickets":             ScopeNamespace,
	carrierSvc + "WatchPodGrants":              ScopeNamespace,
	carrierSvc + "WatchHosts":                  ScopeNamespace,

	mgrSvc + "SetLogLevel":     ScopeRole,
	mgrSvc + "UninstallAgents": ScopeRole,
	opSvc + "ListIntercepts":   ScopeRole,
	opSvc + "GetIntercept":     ScopeRole,
	opSvc + "DeleteIntercept":  ScopeRole,
	opSvc + "Diagnose":         ScopeRole,
	opSvc + "ListNodes":        ScopeRole,

	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      ScopePublic,
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": ScopePublic,
}

// ScopeOf returns the scope of an RPC and whether one was chosen for it.
func ScopeOf(method string) (scope Scope, listed bool) {
	scope, listed = scopes[method]
	return scope, listed
}
