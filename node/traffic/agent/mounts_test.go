//go:build linux

package agent

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"trivet/node/workload"
)

func TestManyMountsFitInAReview(t *testing.T) {
	c := workload.NewContainer("app", nil, map[string]string{"A": "1"}, nil)
	c.Mounts = []string{"/etc/app", "/a:/b", "/\xff"}
	for i := range 2000 {
		c.Mounts = append(c.Mounts, fmt.Sprintf("/%0*d", 400+i%200, i))
	}
	pod := &workload.Pod{Net: workload.Net{Path: "/run/netns/pod"}, Containers: []workload.Container{c}}
	info, omitted := exportContainer(pod, c, new(maxEnvironment))
	data, err := proto.Marshal(info)
	if err != nil || len(data) > maxEnvironment || !strings.Contains(fmt.Sprint(omitted), "/a:/b") {
		t.Errorf("description has %d bytes, error %v and omissions %v", len(data), err, omitted)
	}
	if info.GetEnvironment()["A"] != "1" || !slices.Contains(info.GetMounts(), "/etc/app") {
		t.Error("the small variable or mount is missing")
	}
}
