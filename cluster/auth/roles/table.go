package roles

import (
	"maps"
	"slices"

	"trivet/internal/auth/pki"
)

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

// A rule states who may call an RPC, and how it confines clients.
type rule struct {
	roles []pki.Role
	scope Scope
}

// table has the rule of each RPC. Operators have all client
// permissions, so a user needs only one certificate.
var table = map[string]rule{
	mgrSvc + "Version":                         {users, ScopePublic},
	mgrSvc + "GetClientConfig":                 {users, ScopePublic},
	mgrSvc + "GetTelepresenceAPI":              {users, ScopePublic},
	mgrSvc + "GetKnownWorkloadKinds":           {users, ScopePublic},
	mgrSvc + "GetAgentImageFQN":                {owners, ScopePublic},
	mgrSvc + "GetAgentConfig":                  {owners, ScopeNamespace},
	mgrSvc + "GetLogs":                         {clients, ScopePublic},
	mgrSvc + "ArriveAsClient":                  {clients, ScopeSession},
	mgrSvc + "ReconnectClient":                 {clients, ScopeNamespace},
	mgrSvc + "ArriveAsAgent":                   {agents, ScopeRole},
	mgrSvc + "ReconnectAgent":                  {agents, ScopeRole},
	mgrSvc + "Remain":                          {owners, ScopeSession},
	mgrSvc + "Depart":                          {owners, ScopeSession},
	mgrSvc + "SetLogLevel":                     {clients, ScopeRole},
	mgrSvc + "WatchLogLevel":                   {agents, ScopeRole},
	mgrSvc + "WatchAgentPods":                  {readers, ScopeNamespace},
	mgrSvc + "WatchAgentPodsDelta":             {readers, ScopeNamespace},
	mgrSvc + "WatchAgentPodsInNamespacesDelta": {readers, ScopeNamespace},
	mgrSvc + "WatchAgents":                     {users, ScopeNamespace},
	mgrSvc + "WatchAgentsDelta":                {readers, ScopeNamespace},
	mgrSvc + "WatchAgentsNS":                   {users, ScopeNamespace},
	mgrSvc + "WatchIntercepts":                 {users, ScopeNamespace},
	mgrSvc + "WatchInterceptsDelta":            {users, ScopeNamespace},
	mgrSvc + "WatchWorkloads":                  {readers, ScopeNamespace},
	mgrSvc + "WatchClusterInfo":                {readers, ScopePublic},
	mgrSvc + "EnsureAgent":                     {clients, ScopeNamespace},
	mgrSvc + "PrepareIntercept":                {clients, ScopeNamespace},
	mgrSvc + "CreateIntercept":                 {clients, ScopeNamespace},
	mgrSvc + "RemoveIntercept":                 {clients, ScopeSession},
	mgrSvc + "UpdateIntercept":                 {clients, ScopePublic},
	mgrSvc + "GetIntercept":                    {owners, ScopeNamespace},
	mgrSvc + "ReviewIntercept":                 {agents, ScopeRole},
	mgrSvc + "Lookup":                          {clients, ScopeNamespace},
	mgrSvc + "LookupDNS":                       {clients, ScopeNamespace},
	mgrSvc + "WatchLookupDNS":                  {agents, ScopeRole},
	mgrSvc + "AgentLookupDNSResponse":          {agents, ScopeRole},
	mgrSvc + "WatchDial":                       {owners, ScopeSession},
	mgrSvc + "Tunnel":                          {owners, ScopeNamespace},
	mgrSvc + "ReportMetrics":                   {agents, ScopeRole},
	mgrSvc + "UninstallAgents":                 {clients, ScopeRole},
	mgrSvc + "GetLicense":                      {users, ScopePublic},
	mgrSvc + "CanConnectAmbassadorCloud":       {users, ScopePublic},
	mgrSvc + "GetCloudConfig":                  {users, ScopePublic},

	sessionSvc + "OpenSession":     {clients, ScopeSession},
	sessionSvc + "WatchSession":    {clients, ScopeNamespace},
	sessionSvc + "CreateIntercept": {clients, ScopeNamespace},
	sessionSvc + "DeleteIntercept": {clients, ScopeSession},
	sessionSvc + "CloseSession":    {clients, ScopeSession},

	opSvc + "Status":             {readers, ScopeNamespace},
	opSvc + "ListSessions":       {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	opSvc + "ListIntercepts":     {readers, ScopeRole},
	opSvc + "GetIntercept":       {readers, ScopeRole},
	opSvc + "DeleteIntercept":    {clients, ScopeRole},
	opSvc + "DrainNode":          {roles(pki.RoleOperator), ScopeRole},
	opSvc + "RemoveNode":         {roles(pki.RoleOperator), ScopeRole},
	opSvc + "ListNodes":          {roles(pki.RoleClient, pki.RoleOperator, pki.RoleViewer, pki.RoleDebug), ScopeRole},
	opSvc + "ListWorkloads":      {roles(pki.RoleClient, pki.RoleOperator, pki.RoleViewer, pki.RoleDebug), ScopeNamespace},
	opSvc + "PutConfig":          {roles(pki.RoleOperator), ScopeRole},
	opSvc + "ListConfig":         {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	opSvc + "DeleteConfig":       {roles(pki.RoleOperator), ScopeRole},
	opSvc + "GetConfig":          {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	opSvc + "Digest":             {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	opSvc + "TransferLeadership": {roles(pki.RoleOperator), ScopeRole},
	opSvc + "Watch":              {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	opSvc + "AddPeer":            {roles(pki.RoleOperator), ScopeRole},
	opSvc + "RemovePeer":         {roles(pki.RoleOperator), ScopeRole},
	opSvc + "SaveSnapshot":       {roles(pki.RoleOperator), ScopeRole},
	opSvc + "RestoreSnapshot":    {roles(pki.RoleOperator), ScopeRole},
	opSvc + "CreateToken":        {roles(pki.RoleOperator), ScopeRole},
	opSvc + "ListTokens":         {roles(pki.RoleOperator), ScopeRole},
	opSvc + "RevokeToken":        {roles(pki.RoleOperator), ScopeRole},
	opSvc + "ListIdentities":     {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	opSvc + "SetIdentity":        {roles(pki.RoleOperator), ScopeRole},
	opSvc + "GetRevocations":     {anyone, ScopePublic},
	opSvc + "GetAuthority":       {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	opSvc + "RotateAuthority":    {roles(pki.RoleOperator), ScopeRole},
	opSvc + "GetActors":          {roles(pki.RoleOperator), ScopeRole},
	opSvc + "Diagnose":           {readers, ScopeRole},
	opSvc + "ProfileProcess":     {roles(pki.RoleOperator), ScopeRole},
	opSvc + "GetLimits":          {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	opSvc + "SetLimits":          {roles(pki.RoleOperator), ScopeRole},
	opSvc + "ListPolicies":       {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	opSvc + "PutPolicy":          {roles(pki.RoleOperator), ScopeRole},
	opSvc + "DeletePolicy":       {roles(pki.RoleOperator), ScopeRole},

	nodeSvc + "Sync":            {roles(pki.RoleNode), ScopeRole},
	nodeSvc + "SyncModules":     {roles(pki.RoleNode), ScopeRole},
	nodeSvc + "ServeAgent":      {roles(pki.RoleNode), ScopeRole},
	nodeSvc + "EndAgent":        {roles(pki.RoleNode), ScopeRole},
	nodeSvc + "ReviewIntercept": {roles(pki.RoleNode), ScopeRole},
	nodeSvc + "AdmitClient":     {roles(pki.RoleNode), ScopeRole},
	nodeSvc + "ReportHealth":    {roles(pki.RoleNode), ScopeRole},
	nodeSvc + "ListPodOwners":   {roles(pki.RoleNode), ScopeRole},
	nodeSvc + "ResolvePeers":    {roles(pki.RoleNode), ScopeRole},

	// Narrowed per service by serviceRoles.
	carrierSvc + "GetRelayTickets": {roles(pki.RoleClient, pki.RoleDebug, pki.RoleOperator, pki.RoleNode), ScopeNamespace},
	carrierSvc + "WatchPodGrants":  {roles(pki.RoleClient, pki.RoleOperator), ScopeNamespace},
	carrierSvc + "WatchHosts":      {roles(pki.RoleClient, pki.RoleOperator), ScopeNamespace},
	carrierSvc + "AdmitPodStream":  {roles(pki.RoleNode), ScopeRole},
	carrierSvc + "HoldAccess":      {roles(pki.RoleNode), ScopeRole},

	moduleSvc + "Push":     {roles(pki.RoleOperator), ScopeRole},
	moduleSvc + "Store":    {roles(pki.RoleServer), ScopeRole},
	moduleSvc + "Pull":     {roles(pki.RoleNode, pki.RoleOperator, pki.RoleServer), ScopeRole},
	moduleSvc + "Deploy":   {roles(pki.RoleOperator), ScopeRole},
	moduleSvc + "Undeploy": {roles(pki.RoleOperator), ScopeRole},
	moduleSvc + "Control":  {roles(pki.RoleOperator), ScopeRole},
	moduleSvc + "Delete":   {roles(pki.RoleOperator), ScopeRole},
	moduleSvc + "Get":      {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	moduleSvc + "Watch":    {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},
	moduleSvc + "List":     {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole},

	deployerSvc + "DeployModule":   {roles(pki.RoleNode), ScopeRole},
	collectorSvc + "ReportProcess": {roles(pki.RoleNode), ScopeRole},
	processSvc + "List":            {roles(pki.RoleOperator, pki.RoleViewer, pki.RoleServer), ScopeRole},

	peerSvc + "Hello":            {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Propose":          {roles(pki.RoleServer), ScopeRole},
	peerSvc + "ReadRevision":     {roles(pki.RoleServer), ScopeRole},
	peerSvc + "QueryAgent":       {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Touch":            {roles(pki.RoleServer), ScopeRole},
	peerSvc + "WatchAttachments": {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Dial":             {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Transfer":         {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Relay":            {roles(pki.RoleServer), ScopeRole},
	peerSvc + "ConfirmTerm":      {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Evidence":         {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Join":             {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Remove":           {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Health":           {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Digests":          {roles(pki.RoleServer), ScopeRole},
	peerSvc + "ListBundles":      {roles(pki.RoleServer), ScopeRole},
	peerSvc + "GetActors":        {roles(pki.RoleServer), ScopeRole},
	peerSvc + "ProfileProcess":   {roles(pki.RoleServer), ScopeRole},
	peerSvc + "FetchState":       {roles(pki.RoleServer), ScopeRole},
	peerSvc + "StageSealKey":     {roles(pki.RoleServer), ScopeRole},
	peerSvc + "Restore":          {roles(pki.RoleServer), ScopeRole},

	// Guard also allows Enroll without a certificate.
	enrollSvc + "Enroll":         {anyone, ScopePublic},
	enrollSvc + "Reauthenticate": {anyone, ScopePublic},
	enrollSvc + "Renew":          {anyone, ScopePublic},

	"/grpc.health.v1.Health/Check": {anyone, ScopePublic},
	"/grpc.health.v1.Health/Watch": {anyone, ScopePublic},
	"/grpc.health.v1.Health/List":  {anyone, ScopePublic},

	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      {anyone, ScopePublic},
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": {anyone, ScopePublic},
}

// Roles returns the roles that may call the RPC with the given full method name,
// and whether the table has an entry for it.
func Roles(method string) (allowed []pki.Role, ok bool) {
	r, ok := table[method]
	return r.roles, ok
}

// Methods returns the full names of all RPCs in the table.
func Methods() []string { return slices.Collect(maps.Keys(table)) }

// ScopeOf returns the scope of an RPC.
func ScopeOf(method string) Scope { return table[method].scope }
