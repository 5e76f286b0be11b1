package modinfer

import (
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/exporter"
	"trivet/internal/module/modbundle"
)

// readExporter fills the manifest from a configuration of ebpf_exporter, if that is what it was.
func (r *resolver) readExporter() error {
	if !r.fromExporter {
		return nil
	}
	m, err := exporter.Translate(r.Manifest, r.spec)
	if err != nil {
		return errs.Errorf(codes.InvalidArgument, "ebpf_exporter configuration: %w", err)
	}
	r.m.Params, r.m.Caveats = m.Params, m.Caveats
	if len(m.Tables) == 1 {
		r.m.Description, r.m.Output = m.Tables[0].Description, m.Tables[0].Output
		return nil
	}
	for _, t := range m.Tables {
		t.Name = r.nameTable(t.Name)
		r.m.Tables = append(r.m.Tables, t)
	}
	return nil
}

// applyExporterSections handles the section names that only ebpf_exporter understands.
func (r *resolver) applyExporterSections() {
	for i, p := range r.m.Programs {
		if device, ok := strings.CutPrefix(r.spec.Programs[p.Name].SectionName, "xdp/"); ok {
			r.m.Programs[i].Target = device
		}
	}
	r.m.Programs = slices.DeleteFunc(r.m.Programs, func(p modbundle.Program) bool {
		probesLoader := strings.Contains(r.spec.Programs[p.Name].SectionName, "//proc/self/exe:")
		if probesLoader {
			r.addCaveat("program %s does not run, because it probes ebpf_exporter itself; what it would initialize is missing until the other programs set it", p.Name)
		}
		return probesLoader
	})
}

// markExporterGauge corrects a counter that the programs set instead of adding to it. Its
// increases would mean nothing.
func (r *resolver) markExporterGauge() {
	if r.m.Poll == nil {
		return
	}
	value := &r.m.Columns[len(r.m.Columns)-1]
	if cell, written := r.facts.Value(r.m.Poll.Map).Summarize(0, value.Size()); written && !cell.Incremented && value.Name == "value" {
		value.Aggregate, value.Role, r.m.Metrics = modbundle.Gauge, "", nil
	}
}
