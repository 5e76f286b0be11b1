//go:build e2e

package cluster_test

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"trivet/cluster/auth/grants"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/proto/telepresence/managersvc"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// A client of another namespace calls every RPC twice: for a workload that is in use, and
// for one that does not exist. It must not be able to tell the results apart.
func TestForeignNamespaceIsOpaque(t *testing.T) {
	f := newFixture(t, 1, denyByDefault)
	f.grant("alice", "default")
	f.grant("mallory", "team-a")
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	f.interceptAs(f.manager(0, pki.RoleClient, "alice"))
	conn := f.Conn(f.Servers[0], pki.RoleClient, "mallory")
	alias := strings.NewReplacer("nowhere", "default", "ghost", "echo")
	volatile := regexp.MustCompile(`[0-9a-f-]{36}|\d+`)
	for _, method := range clientMethods() {
		used, ghost := f.probe(conn, method, "default", "echo"), f.probe(conn, method, "nowhere", "ghost")
		if scope := rpcroles.Server[method].Scope; scope != rpcroles.ScopePublic && !strings.HasSuffix(method, "/Status") &&
			volatile.ReplaceAllString(used, "") != volatile.ReplaceAllString(alias.Replace(ghost), "") {
			t.Errorf("%s reveals the workload:\n%s\n%s", method, used, ghost)
		}
		all := f.probe(conn, method, "", "")
		if leak := regexp.MustCompile(`echo-0|alice|node-1|Deployment|(agents|workloads|intercepts): *1`).
			FindString(used + all); leak != "" || strings.Contains(all, "echo") {
			t.Errorf("%s reveals %q:\n%s\n%s", method, leak, used, all)
		}
	}
	f.awaitAudit("access.list", "namespace default", grants.ReasonNoPolicy)
}

// probe calls an RPC in a new session and returns its first response or error as text.
func (f *fixture) probe(conn *grpc.ClientConn, method, namespace, workload string) string {
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	m, info := managersvc.NewManagerClient(conn), clientInfo("mallory")
	info.Namespace = namespace
	sess, err := m.ArriveAsClient(ctx, info)
	must(f.t, err)
	defer func() { must(f.t, errOf(m.Depart(ctx, sess))) }()
	return f.call(ctx, conn, method, sess.GetSessionId(), namespace, workload)
}

// call calls an RPC and returns its first response or error as text.
func (f *fixture) call(ctx context.Context, conn *grpc.ClientConn, method, session, namespace, workload string) string {
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(strings.ReplaceAll(method[1:], "/", ".")))
	must(f.t, err)
	rpc := d.(protoreflect.MethodDescriptor)
	values := map[protoreflect.Name]string{
		"session_id": session, "namespace": namespace, "namespaces": namespace, "name": workload, "agent": workload,
		"agents": workload, "client": "mallory", "mechanism": "tcp", "ports": "8080", "nodes": "node-1",
	}
	if strings.Contains(method, "/Lookup") {
		values["name"] = workload + "." + namespace + "."
	}
	req, resp := dynamicpb.NewMessage(rpc.Input()), dynamicpb.NewMessage(rpc.Output())
	fillRequest(req, values)
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
	must(f.t, err)
	must(f.t, stream.SendMsg(req))
	if rpc.Name() == "WatchDial" { // sends nothing until there is a connection
		return fmt.Sprint(errOf(stream.Header()))
	}
	if err := stream.RecvMsg(resp); err != nil {
		return err.Error()
	}
	return resp.String()
}

// fillRequest sets the named strings throughout m. It selects DNS type A and the tunnel service.
func fillRequest(m protoreflect.Message, values map[protoreflect.Name]string) {
	for i, fields := 0, m.Descriptor().Fields(); i < fields.Len(); i++ {
		fd := fields.Get(i)
		value, known := values[fd.Name()]
		switch {
		case fd.Message() != nil && fd.Cardinality() != protoreflect.Repeated:
			fillRequest(m.Mutable(fd).Message(), values)
		case fd.Name() == "type" && fd.Kind() == protoreflect.Uint32Kind:
			m.Set(fd, protoreflect.ValueOfUint32(1))
		case fd.Name() == "service" && fd.Enum() != nil:
			m.Set(fd, protoreflect.ValueOfEnum(carrierv1.Service_SERVICE_TUNNEL.Number()))
		case !known || fd.Kind() != protoreflect.StringKind:
		case fd.IsList():
			m.Mutable(fd).List().Append(protoreflect.ValueOfString(value))
		default:
			m.Set(fd, protoreflect.ValueOfString(value))
		}
	}
}
