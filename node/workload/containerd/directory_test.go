//go:build linux

package containerd

import (
	"fmt"
	"strings"
	"testing"

	"github.com/containerd/containerd/api/services/containers/v1"
	"google.golang.org/protobuf/types/known/anypb"
)

func TestParseCgroups(t *testing.T) {
	for path, want := range map[string]string{
		"":                         "/ID",
		"/kubepods/podU/ID/":       "/kubepods/podU/ID",
		"relative/ID":              "/relative/ID",
		"k-podU.slice:cri-ctrd:ID": "/k-podU.slice:cri-ctrd:ID /k-podU.slice/cri-ctrd-ID.scope",
		":docker:ID":               "/:docker:ID /system.slice/docker-ID.scope",
		"-.slice:docker:ID":        "/-.slice:docker:ID /docker-ID.scope",
	} {
		spec := &anypb.Any{Value: fmt.Appendf(nil, `{"linux": {"cgroupsPath": %q}}`, path)}
		if got := strings.Join(parseIdentity(key{ID: "ID"}, &containers.Container{Spec: spec}).Cgroups, " "); got != want {
			t.Errorf("cgroups for %q = %s, want %s", path, got, want)
		}
	}
}

func TestSandboxHasNoContainerName(t *testing.T) {
	r := &record{Labels: map[string]string{criKind: criSandbox, criPodNamespace: "shop", criPodName: "p", criPodUID: "u", criContainer: "forged"}}
	if got, want := nameContainer(r), (Names{Namespace: "shop", Pod: "p"}); got != want {
		t.Errorf("nameContainer() = %+v, want %+v", got, want)
	}
}
