package roles

import "trivet/internal/auth/pki"

const (
	mgrSvc  = "/telepresence.manager.Manager/"
	opSvc   = "/trivet.operator.v1.Operator/"
	peerSvc = "/trivet.peer.v1.Peer/"
	nodeSvc = "/trivet.node.v1.NodeControl/"

	sessionSvc = "/trivet.session.v1.Sessions/"
	carrierSvc = "/trivet.carrier.v1.Carriers/"
	moduleSvc  = "/trivet.module.v1.Modules/"

	deployerSvc  = "/tricorder.deployer.servicepb.ModuleDeployer/"
	collectorSvc = "/tricorder.deployer.servicepb.ProcessCollector/"
	processSvc   = "/trivet.process.v1.Processes/"

	enrollSvc = "/trivet.operator.v1.Enrollment/"
)

func roles(r ...pki.Role) []pki.Role { return r }

var (
	anyone  = roles(pki.RoleServer, pki.RoleNode, pki.RoleAgent, pki.RoleClient, pki.RoleOperator, pki.RoleViewer, pki.RoleDebug)
	users   = roles(pki.RoleClient, pki.RoleAgent, pki.RoleNode, pki.RoleOperator, pki.RoleViewer)
	clients = roles(pki.RoleClient, pki.RoleOperator)
	// A node acts as the agent for its pods.
	agents  = roles(pki.RoleAgent, pki.RoleNode)
	owners  = roles(pki.RoleClient, pki.RoleOperator, pki.RoleAgent, pki.RoleNode)
	readers = roles(pki.RoleClient, pki.RoleOperator, pki.RoleViewer)
)

// table maps each RPC to the roles that may call it. Operators have all client
// permissions, so a user needs only one certificate.
var table = map[string][]pki.Role{
	mgrSvc + "Version":                         users,
	mgrSvc + "GetClientConfig":                 users,
	mgrSvc + "GetTelepresenceAPI":              users,
	mgrSvc + "GetKnownWorkloadKinds":           users,
	mgrSvc + "GetAgentImageFQN":                owners,
	mgrSvc + "GetAgentConfig":                  owners,
	mgrSvc + "GetLogs":                         clients,
	mgrSvc + "ArriveAsClient":                  clients,
	mgrSvc + "ReconnectClient":                 clients,
	mgrSvc + "ArriveAsAgent":                   agents,
	mgrSvc + "ReconnectAgent":                  agents,
	mgrSvc + "Remain":                          owners,
	mgrSvc + "Depart":                          owners,
	mgrSvc + "SetLogLevel":                     clients,
	mgrSvc + "WatchLogLevel":                   agents,
	mgrSvc + "WatchAgentPods":                  readers,
	mgrSvc + "WatchAgentPodsDelta":             readers,
	mgrSvc + "WatchAgentPodsInNamespacesDelta": readers,
	mgrSvc + "WatchAgents":                     users,
	mgrSvc + "WatchAgentsDelta":                readers,
	mgrSvc + "WatchAgentsNS":                   users,
	mgrSvc + "WatchIntercepts":                 users,
	mgrSvc + "WatchInterceptsDelta":            users,
	mgrSvc + "WatchWorkloads":                  readers,
	mgrSvc + "WatchClusterInfo":                readers,
	mgrSvc + "EnsureAgent":                     clients,
	mgrSvc + "PrepareIntercept":                clients,
	mgrSvc + "CreateIntercept":                 clients,
	mgrSvc + "RemoveIntercept":                 clients,
	mgrSvc + "UpdateIntercept":                 clients,
	mgrSvc + "GetIntercept":                    owners,
	mgrSvc + "ReviewIntercept":                 agents,
	mgrSvc + "Lookup":                          clients,
	mgrSvc + "LookupDNS":                       clients,
	mgrSvc + "WatchLookupDNS":                  agents,
	mgrSvc + "AgentLookupDNSResponse":          agents,
	mgrSvc + "WatchDial":                       owners,
	mgrSvc + "Tunnel":                          owners,
	mgrSvc + "ReportMetrics":                   agents,
	mgrSvc + "UninstallAgents":                 clients,
	mgrSvc + "GetLicense":                      users,
	mgrSvc + "CanConnectAmbassadorCloud":       users,
	mgrSvc + "GetCloudConfig":                  users,

	sessionSvc + "OpenSession":     clients,
	sessionSvc + "WatchSession":    clients,
	sessionSvc + "CreateIntercept": clients,
	sessionSvc + "DeleteIntercept": clients,
	sessionSvc + "CloseSession":    clients,

	opSvc + "Status":             readers,
	opSvc + "ListSessions":       roles(pki.RoleOperator, pki.RoleViewer),
	opSvc + "ListIntercepts":     readers,
	opSvc + "GetIntercept":       readers,
	opSvc + "DeleteIntercept":    clients,
	opSvc + "DrainNode":          roles(pki.RoleOperator),
	opSvc + "RemoveNode":         roles(pki.RoleOperator),
	opSvc + "ListNodes":          roles(pki.RoleClient, pki.RoleOperator, pki.RoleViewer, pki.RoleDebug),
	opSvc + "ListWorkloads":      readers,
	opSvc + "PutConfig":          roles(pki.RoleOperator),
	opSvc + "ListConfig":         roles(pki.RoleOperator, pki.RoleViewer),
	opSvc + "DeleteConfig":       roles(pki.RoleOperator),
	opSvc + "GetConfig":          roles(pki.RoleOperator, pki.RoleViewer),
	opSvc + "Digest":             roles(pki.RoleOperator, pki.RoleViewer),
	opSvc + "TransferLeadership": roles(pki.RoleOperator),
	opSvc + "Watch":              roles(pki.RoleOperator, pki.RoleViewer),
	opSvc + "AddPeer":            roles(pki.RoleOperator),
	opSvc + "RemovePeer":         roles(pki.RoleOperator),
	opSvc + "SaveSnapshot":       roles(pki.RoleOperator),
	opSvc + "RestoreSnapshot":    roles(pki.RoleOperator),
	opSvc + "CreateToken":        roles(pki.RoleOperator),
	opSvc + "ListTokens":         roles(pki.RoleOperator),
	opSvc + "RevokeToken":        roles(pki.RoleOperator),
	opSvc + "ListIdentities":     roles(pki.RoleOperator, pki.RoleViewer),
	opSvc + "SetIdentity":        roles(pki.RoleOperator),
	opSvc + "GetRevocations":     anyone,
	opSvc + "GetAuthority":       roles(pki.RoleOperator, pki.RoleViewer),
	opSvc + "RotateAuthority":    roles(pki.RoleOperator),
	opSvc + "Collect":            roles(pki.RoleOperator),
	opSvc + "GetActors":          roles(pki.RoleOperator),
	opSvc + "Diagnose":           readers,
	opSvc + "GetLimits":          roles(pki.RoleOperator, pki.RoleViewer),
	opSvc + "SetLimits":          roles(pki.RoleOperator),
	opSvc + "ListPolicies":       roles(pki.RoleOperator, pki.RoleViewer),
	opSvc + "PutPolicy":          roles(pki.RoleOperator),
	opSvc + "DeletePolicy":       roles(pki.RoleOperator),

	nodeSvc + "Sync":            roles(pki.RoleNode),
	nodeSvc + "ServeAgent":      roles(pki.RoleNode),
	nodeSvc + "EndAgent":        roles(pki.RoleNode),
	nodeSvc + "ReviewIntercept": roles(pki.RoleNode),
	nodeSvc + "AdmitClient":     roles(pki.RoleNode),
	nodeSvc + "ReportHealth":    roles(pki.RoleNode),
	nodeSvc + "ListPodOwners":   roles(pki.RoleNode),
	nodeSvc + "ResolvePeers":    roles(pki.RoleNode),

	// Narrowed per service by serviceRoles.
	carrierSvc + "GetRelayTickets": roles(pki.RoleClient, pki.RoleDebug, pki.RoleOperator, pki.RoleNode),
	carrierSvc + "WatchPodGrants":  roles(pki.RoleClient, pki.RoleOperator),
	carrierSvc + "WatchHosts":      roles(pki.RoleClient, pki.RoleOperator),
	carrierSvc + "AdmitPodStream":  roles(pki.RoleNode),
	carrierSvc + "HoldAccess":      roles(pki.RoleNode),

	moduleSvc + "Push":     roles(pki.RoleOperator),
	moduleSvc + "Store":    roles(pki.RoleServer),
	moduleSvc + "Pull":     roles(pki.RoleNode, pki.RoleOperator, pki.RoleServer),
	moduleSvc + "Deploy":   roles(pki.RoleOperator),
	moduleSvc + "Undeploy": roles(pki.RoleOperator),
	moduleSvc + "Control":  roles(pki.RoleOperator),
	moduleSvc + "Delete":   roles(pki.RoleOperator),
	moduleSvc + "Get":      roles(pki.RoleOperator, pki.RoleViewer),
	moduleSvc + "List":     roles(pki.RoleOperator, pki.RoleViewer),

	deployerSvc + "DeployModule":   roles(pki.RoleNode),
	collectorSvc + "ReportProcess": roles(pki.RoleNode),
	processSvc + "List":            roles(pki.RoleOperator, pki.RoleViewer, pki.RoleServer),

	peerSvc + "Hello":            roles(pki.RoleServer),
	peerSvc + "Propose":          roles(pki.RoleServer),
	peerSvc + "ReadRevision":     roles(pki.RoleServer),
	peerSvc + "QueryAgent":       roles(pki.RoleServer),
	peerSvc + "Touch":            roles(pki.RoleServer),
	peerSvc + "WatchAttachments": roles(pki.RoleServer),
	peerSvc + "Dial":             roles(pki.RoleServer),
	peerSvc + "Transfer":         roles(pki.RoleServer),
	peerSvc + "Relay":            roles(pki.RoleServer),
	peerSvc + "ConfirmTerm":      roles(pki.RoleServer),
	peerSvc + "Evidence":         roles(pki.RoleServer),
	peerSvc + "Join":             roles(pki.RoleServer),
	peerSvc + "Remove":           roles(pki.RoleServer),
	peerSvc + "Health":           roles(pki.RoleServer),
	peerSvc + "Digests":          roles(pki.RoleServer),
	peerSvc + "ListBundles":      roles(pki.RoleServer),
	peerSvc + "GetActors":        roles(pki.RoleServer),
	peerSvc + "FetchState":       roles(pki.RoleServer),
	peerSvc + "StageSealKey":     roles(pki.RoleServer),
	peerSvc + "Restore":          roles(pki.RoleServer),

	// Guard also allows Enroll without a certificate.
	enrollSvc + "Enroll":         anyone,
	enrollSvc + "Reauthenticate": anyone,
	enrollSvc + "Renew":          anyone,

	"/grpc.health.v1.Health/Check": anyone,
	"/grpc.health.v1.Health/Watch": anyone,
	"/grpc.health.v1.Health/List":  anyone,

	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      anyone,
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": anyone,
}

// Roles returns the roles that may call the RPC with the given full method name,
// and whether the table has an entry for it.
func Roles(method string) (allowed []pki.Role, ok bool) {
	r, ok := table[method]
	return r, ok
}

// Methods returns the full names of all RPCs in the table.
func Methods() []string {
	out := make([]string, 0, len(table))
	for m := range table {
		out = append(out, m)
	}
	return out
}
