package rpcroles_test

import (
	"path"
	"regexp"
	"testing"

	"google.golang.org/grpc"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/proto/metropolis/debugsvc"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/proto/trivet/profile/v1/profilesvc"
	"trivet/proto/trivet/row/v1/rowsvc"
	_ "trivet/test/kit/strict"
)

// harmless matches the names of the RPCs that a reading role may call. It is a second opinion, so that a
// wrong Effect in a table does not suffice to hand one of the others to such a role.
var harmless = regexp.MustCompile(`^(Get[A-Z]\w*|List\w*|Watch\w*|Get|Version|Status|Digest|Diagnose|Describe|Scan|Logs|Check|` +
	`CanConnectAmbassadorCloud|ServerReflectionInfo|Enroll|Renew|Reauthenticate|Trace|Record|Ask|EndQuestion)$`)

func TestReadingRolesOnlyRead(t *testing.T) {
	for _, table := range []map[string]rpcroles.Rule{rpcroles.Server, rpcroles.Node} {
		for method, rule := range table {
			name := path.Base(method)
			changes := rule.Effect == rpcroles.Changes || !harmless.MatchString(name) || name == "GetDebugKubeconfig"
			if rule.Allows(pki.RoleDebug) && changes {
				t.Errorf("the role debug may call %s, which changes something", method)
			}
			if rule.Allows(pki.RoleViewer) && (changes || rule.Effect == rpcroles.Measures) {
				t.Errorf("the role viewer may call %s, which does more than read", method)
			}
		}
	}
}

func TestEveryNodeRPCHasARule(t *testing.T) {
	for _, service := range []grpc.ServiceDesc{
		debugsvc.NodeDebugService_ServiceDesc, rowsvc.Rows_ServiceDesc, profilesvc.Profiler_ServiceDesc, operatorsvc.NodeInspector_ServiceDesc,
	} {
		var names []string
		for _, m := range service.Methods {
			names = append(names, m.MethodName)
		}
		for _, s := range service.Streams {
			names = append(names, s.StreamName)
		}
		for _, name := range names {
			if method := "/" + service.ServiceName + "/" + name; len(rpcroles.Node[method].Roles) == 0 {
				t.Errorf("no role may call %s", method)
			}
		}
	}
}
