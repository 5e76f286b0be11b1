package carrierapi

import (
	"testing"

	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

func TestStreamsGetOnlyTheirPartOfASpec(t *testing.T) {
	second := &carrierv1.PodContainer{Name: "b"}
	for _, tc := range []struct {
		stream *carrierv1.PodStream
		want   string // the container that keeps its volumes
	}{
		{&carrierv1.PodStream{Action: &carrierv1.PodStream_Environment{Environment: second}}, ""},
		{&carrierv1.PodStream{Action: &carrierv1.PodStream_Volumes{Volumes: new(carrierv1.PodContainer)}}, "a"},
		{&carrierv1.PodStream{Action: &carrierv1.PodStream_Files{Files: second}}, "b"},
		{&carrierv1.PodStream{Action: &carrierv1.PodStream_Snapshot{Snapshot: &carrierv1.PodSnapshot{Container: second}}}, "b"},
	} {
		spec := new(nodev1.PodSpec)
		for _, name := range []string{"a", "b"} {
			spec.Containers = append(spec.Containers, &nodev1.ContainerSpec{Name: name, Probes: []*nodev1.Probe{{}}, Volumes: []*nodev1.VolumeMount{{}}})
		}
		trimSpec(spec, tc.stream)
		for _, c := range spec.GetContainers() {
			if len(c.GetProbes()) > 0 || (len(c.GetVolumes()) > 0) != (c.GetName() == tc.want) {
				t.Errorf("%v gets %v", tc.stream, c)
			}
		}
	}
}
