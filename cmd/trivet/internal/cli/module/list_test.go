package module

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/output/render"
	modulev1 "trivet/proto/trivet/module/v1"
)

func TestListShowsVersionsAndStaysNarrow(t *testing.T) {
	long := strings.Repeat("the verifier refused the program ", 20)
	versions := map[string]string{"a": "1.0", "b": "2.0"}
	views := render.Map([]*modulev1.Module{
		{Name: "updating", Digest: "a", Versions: versions, Rollout: &modulev1.Rollout{Digest: "b"}},
		{
			Name: "broken", Digest: "a", Versions: versions, Rollout: &modulev1.Rollout{Digest: "b", Message: long, EndTime: timestamppb.Now()},
			Instances: []*modulev1.Instance{{Node: "n", State: modulev1.InstanceState_INSTANCE_STATE_FAILED, Message: long}},
		},
	}, modview.NewModule)
	var out strings.Builder
	if err := render.List(&render.Printer{Out: &out}, views, 0, "modules", listColumns); err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(out.String(), "\n")
	for i, want := range []string{"VERSION", "1.0->2.0", "1.0"} {
		if strings.Fields(lines[i])[1] != want || len(lines[i]) > 160 {
			t.Errorf("line = %q, want version %s and at most 160 columns", lines[i], want)
		}
	}
}

func TestListCountsNoNodesOfAQuestion(t *testing.T) {
	views := []modview.Module{modview.NewQuestion(&modulev1.Question{Module: "m", Nodes: []string{"n"}, CreatedBy: "client/al"})}
	var out strings.Builder
	if err := render.List(&render.Printer{Out: &out}, views, 0, "modules", listColumns); err != nil {
		t.Fatal(err)
	}
	_, line, _ := strings.Cut(out.String(), "\n")
	if got, want := strings.Join(strings.Fields(line), " "), "m - watched - - - - for al -"; got != want {
		t.Errorf("line = %q, want %q", got, want)
	}
}

func TestPushedModuleIsListed(t *testing.T) {
	all := modview.ListModules(&modulev1.ListResponse{
		Modules: []*modulev1.Module{{Name: "old", Deployed: true}},
		Bundles: []*modulev1.Bundle{{Module: "old", Version: "1"}, {Module: "new", Version: "2"}},
	})
	if got := render.Map(all, func(m modview.Module) string { return m.Name + " " + m.State }); strings.Join(got, ", ") != "old deployed, new pushed" {
		t.Errorf("listed %q", got)
	}
}
