package rpcroles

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

var (
	anyone  = roles(pki.RoleServer, pki.RoleNode, pki.RoleAgent, pki.RoleClient, pki.RoleOperator, pki.RoleViewer, pki.RoleDebug)
	users   = roles(pki.RoleClient, pki.RoleAgent, pki.RoleNode, pki.RoleOperator, pki.RoleViewer)
	clients = roles(pki.RoleClient, pki.RoleOperator)
	// A node acts as the agent for its pods.
	agents  = roles(pki.RoleAgent, pki.RoleNode)
	owners  = roles(pki.RoleClient, pki.RoleOperator, pki.RoleAgent, pki.RoleNode)
	readers = roles(pki.RoleClient, pki.RoleOperator, pki.RoleViewer)
)

// Server has the rule of each RPC of a server, by full method name. Operators have all client
// permissions, so a user needs only one certificate. It must not be modified.
var Server = map[string]Rule{
	mgrSvc + "Version":                         {users, ScopePublic, Reads},
	mgrSvc + "GetClientConfig":                 {users, ScopePublic, Reads},
	mgrSvc + "GetTelepresenceAPI":              {users, ScopePublic, Reads},
	mgrSvc + "GetKnownWorkloadKinds":           {users, ScopePublic, Reads},
	mgrSvc + "GetAgentImageFQN":                {owners, ScopePublic, Reads},
	mgrSvc + "GetAgentConfig":                  {owners, ScopeNamespace, Reads},
	mgrSvc + "GetLogs":                         {clients, ScopePublic, Reads},
	mgrSvc + "ArriveAsClient":                  {clients, ScopeSession, Changes},
	mgrSvc + "ReconnectClient":                 {clients, ScopeNamespace, Changes},
	mgrSvc + "ArriveAsAgent":                   {agents, ScopeRole, Changes},
	mgrSvc + "ReconnectAgent":                  {agents, ScopeRole, Changes},
	mgrSvc + "Remain":                          {owners, ScopeSession, Changes},
	mgrSvc + "Depart":                          {owners, ScopeSession, Changes},
	mgrSvc + "SetLogLevel":                     {clients, ScopeRole, Changes},
	mgrSvc + "WatchLogLevel":                   {agents, ScopeRole, Reads},
	mgrSvc + "WatchAgentPods":                  {readers, ScopeNamespace, Reads},
	mgrSvc + "WatchAgentPodsDelta":             {readers, ScopeNamespace, Reads},
	mgrSvc + "WatchAgentPodsInNamespacesDelta": {readers, ScopeNamespace, Reads},
	mgrSvc + "WatchAgents":                     {users, ScopeNamespace, Reads},
	mgrSvc + "WatchAgentsDelta":                {readers, ScopeNamespace, Reads},
	mgrSvc + "WatchAgentsNS":                   {users, ScopeNamespace, Reads},
	mgrSvc + "WatchIntercepts":                 {users, ScopeNamespace, Reads},
	mgrSvc + "WatchInterceptsDelta":            {users, ScopeNamespace, Reads},
	mgrSvc + "WatchWorkloads":                  {readers, ScopeNamespace, Reads},
	mgrSvc + "WatchClusterInfo":                {readers, ScopePublic, Reads},
	mgrSvc + "EnsureAgent":                     {clients, ScopeNamespace, Changes},
	mgrSvc + "PrepareIntercept":                {clients, ScopeNamespace, Changes},
	mgrSvc + "CreateIntercept":                 {clients, ScopeNamespace, Changes},
	mgrSvc + "RemoveIntercept":                 {clients, ScopeSession, Changes},
	mgrSvc + "UpdateIntercept":                 {clients, ScopePublic, Changes},
	mgrSvc + "GetIntercept":                    {owners, ScopeNamespace, Reads},
	mgrSvc + "ReviewIntercept":                 {agents, ScopeRole, Changes},
	mgrSvc + "Lookup":                          {clients, ScopeNamespace, Reads},
	mgrSvc + "LookupDNS":                       {clients, ScopeNamespace, Reads},
	mgrSvc + "WatchLookupDNS":                  {agents, ScopeRole, Changes},
	mgrSvc + "AgentLookupDNSResponse":          {agents, ScopeRole, Changes},
	mgrSvc + "WatchDial":                       {owners, ScopeSession, Changes},
	mgrSvc + "Tunnel":                          {owners, ScopeNamespace, Changes},
	mgrSvc + "ReportMetrics":                   {agents, ScopeRole, Changes},
	mgrSvc + "UninstallAgents":                 {clients, ScopeRole, Changes},
	mgrSvc + "GetLicense":                      {users, ScopePublic, Reads},
	mgrSvc + "CanConnectAmbassadorCloud":       {users, ScopePublic, Reads},
	mgrSvc + "GetCloudConfig":                  {users, ScopePublic, Reads},

	sessionSvc + "OpenSession":     {clients, ScopeSession, Changes},
	sessionSvc + "WatchSession":    {clients, ScopeNamespace, Changes},
	sessionSvc + "CreateIntercept": {clients, ScopeNamespace, Changes},
	sessionSvc + "DeleteIntercept": {clients, ScopeSession, Changes},
	sessionSvc + "CloseSession":    {clients, ScopeSession, Changes},

	opSvc + "Status":             {readers, ScopeNamespace, Reads},
	opSvc + "ListSessions":       {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	opSvc + "ListIntercepts":     {readers, ScopeRole, Reads},
	opSvc + "GetIntercept":       {readers, ScopeRole, Reads},
	opSvc + "DeleteIntercept":    {clients, ScopeRole, Changes},
	opSvc + "DrainNode":          {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "RemoveNode":         {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "ListNodes":          {roles(pki.RoleClient, pki.RoleOperator, pki.RoleViewer, pki.RoleDebug), ScopeRole, Reads},
	opSvc + "ListWorkloads":      {roles(pki.RoleClient, pki.RoleOperator, pki.RoleViewer, pki.RoleDebug), ScopeNamespace, Reads},
	opSvc + "PutConfig":          {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "ListConfig":         {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	opSvc + "DeleteConfig":       {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "GetConfig":          {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	opSvc + "Digest":             {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	opSvc + "TransferLeadership": {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "Watch":              {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	opSvc + "AddPeer":            {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "RemovePeer":         {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "SaveSnapshot":       {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "RestoreSnapshot":    {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "CreateToken":        {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "ListTokens":         {roles(pki.RoleOperator), ScopeRole, Reads},
	opSvc + "RevokeToken":        {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "ListIdentities":     {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	opSvc + "SetIdentity":        {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "GetRevocations":     {anyone, ScopePublic, Reads},
	opSvc + "GetAuthority":       {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	opSvc + "RotateAuthority":    {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "GetActors":          {roles(pki.RoleOperator), ScopeRole, Reads},
	opSvc + "Diagnose":           {readers, ScopeRole, Reads},
	opSvc + "ProfileProcess":     {roles(pki.RoleOperator), ScopeRole, Measures},
	opSvc + "GetLimits":          {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	opSvc + "SetLimits":          {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "ListPolicies":       {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	opSvc + "PutPolicy":          {roles(pki.RoleOperator), ScopeRole, Changes},
	opSvc + "DeletePolicy":       {roles(pki.RoleOperator), ScopeRole, Changes},

	nodeSvc + "Sync":            {roles(pki.RoleNode), ScopeRole, Changes},
	nodeSvc + "SyncModules":     {roles(pki.RoleNode), ScopeRole, Changes},
	nodeSvc + "ServeAgent":      {roles(pki.RoleNode), ScopeRole, Changes},
	nodeSvc + "EndAgent":        {roles(pki.RoleNode), ScopeRole, Changes},
	nodeSvc + "ReviewIntercept": {roles(pki.RoleNode), ScopeRole, Changes},
	nodeSvc + "AdmitClient":     {roles(pki.RoleNode), ScopeRole, Reads},
	nodeSvc + "ReportHealth":    {roles(pki.RoleNode), ScopeRole, Changes},
	nodeSvc + "ListPodOwners":   {roles(pki.RoleNode), ScopeRole, Reads},
	nodeSvc + "ResolvePeers":    {roles(pki.RoleNode), ScopeRole, Reads},

	// A caller gets tickets only for those services of nodes that its role may use.
	carrierSvc + "GetRelayTickets": {roles(pki.RoleClient, pki.RoleDebug, pki.RoleOperator, pki.RoleNode), ScopeNamespace, Authenticates},
	carrierSvc + "WatchPodGrants":  {roles(pki.RoleClient, pki.RoleOperator), ScopeNamespace, Changes},
	carrierSvc + "WatchHosts":      {roles(pki.RoleClient, pki.RoleOperator), ScopeNamespace, Reads},
	carrierSvc + "AdmitPodStream":  {roles(pki.RoleNode), ScopeRole, Reads},
	carrierSvc + "OfferService":    {roles(pki.RoleNode), ScopeRole, Reads},
	carrierSvc + "HoldAccess":      {roles(pki.RoleNode), ScopeRole, Reads},

	moduleSvc + "Push":     {roles(pki.RoleOperator), ScopeRole, Changes},
	moduleSvc + "Store":    {roles(pki.RoleServer), ScopeRole, Changes},
	moduleSvc + "Pull":     {roles(pki.RoleNode, pki.RoleOperator, pki.RoleServer), ScopeRole, Reads},
	moduleSvc + "Deploy":   {roles(pki.RoleOperator), ScopeRole, Changes},
	moduleSvc + "Undeploy": {roles(pki.RoleOperator), ScopeRole, Changes},
	moduleSvc + "Control":  {roles(pki.RoleOperator), ScopeRole, Changes},
	moduleSvc + "Delete":   {roles(pki.RoleOperator), ScopeRole, Changes},
	moduleSvc + "Get":      {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	moduleSvc + "Watch":    {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},
	moduleSvc + "List":     {roles(pki.RoleOperator, pki.RoleViewer), ScopeRole, Reads},

	moduleSvc + "Ask":         {Observers, ScopeNamespace, Measures},
	moduleSvc + "EndQuestion": {Observers, ScopeRole, Measures},

	deployerSvc + "DeployModule":   {roles(pki.RoleNode), ScopeRole, Changes},
	collectorSvc + "ReportProcess": {roles(pki.RoleNode), ScopeRole, Changes},
	processSvc + "List":            {roles(pki.RoleOperator, pki.RoleViewer, pki.RoleServer), ScopeRole, Reads},

	peerSvc + "Hello":            {roles(pki.RoleServer), ScopeRole, Changes},
	peerSvc + "Propose":          {roles(pki.RoleServer), ScopeRole, Changes},
	peerSvc + "ReadRevision":     {roles(pki.RoleServer), ScopeRole, Reads},
	peerSvc + "QueryAgent":       {roles(pki.RoleServer), ScopeRole, Reads},
	peerSvc + "Touch":            {roles(pki.RoleServer), ScopeRole, Changes},
	peerSvc + "WatchAttachments": {roles(pki.RoleServer), ScopeRole, Reads},
	peerSvc + "Dial":             {roles(pki.RoleServer), ScopeRole, Changes},
	peerSvc + "Transfer":         {roles(pki.RoleServer), ScopeRole, Changes},
	peerSvc + "Relay":            {roles(pki.RoleServer), ScopeRole, Changes},
	peerSvc + "ConfirmTerm":      {roles(pki.RoleServer), ScopeRole, Reads},
	peerSvc + "Evidence":         {roles(pki.RoleServer), ScopeRole, Changes},
	peerSvc + "Join":             {roles(pki.RoleServer), ScopeRole, Changes},
	peerSvc + "Remove":           {roles(pki.RoleServer), ScopeRole, Changes},
	peerSvc + "Health":           {roles(pki.RoleServer), ScopeRole, Reads},
	peerSvc + "Digests":          {roles(pki.RoleServer), ScopeRole, Reads},
	peerSvc + "ListBundles":      {roles(pki.RoleServer), ScopeRole, Reads},
	peerSvc + "GetActors":        {roles(pki.RoleServer), ScopeRole, Reads},
	peerSvc + "ProfileProcess":   {roles(pki.RoleServer), ScopeRole, Measures},
	peerSvc + "FetchState":       {roles(pki.RoleServer), ScopeRole, Reads},
	peerSvc + "StageSealKey":     {roles(pki.RoleServer), ScopeRole, Changes},

	// Enroll is also allowed without a certificate.
	enrollSvc + "Enroll":         {anyone, ScopePublic, Authenticates},
	enrollSvc + "Reauthenticate": {anyone, ScopePublic, Authenticates},
	enrollSvc + "Renew":          {anyone, ScopePublic, Authenticates},

	"/grpc.health.v1.Health/Check": {anyone, ScopePublic, Reads},
	"/grpc.health.v1.Health/Watch": {anyone, ScopePublic, Reads},
	"/grpc.health.v1.Health/List":  {anyone, ScopePublic, Reads},

	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      {anyone, ScopePublic, Reads},
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": {anyone, ScopePublic, Reads},
}
