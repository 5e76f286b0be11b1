package exporter

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"go.yaml.in/yaml/v3"

	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
	"trivet/proto/trivet/row/v1/rowset"
)

type config struct {
	Metrics     struct{ Counters, Histograms []metric }
	Tracing     struct{ Spans []metric }
	Kaddrs      []string
	CgroupIDMap struct{ Name string } `yaml:"cgroup_id_map"`
}

// A metric is a counter, a histogram or a span.
type metric struct {
	Name, Help, Ringbuf string
	Labels              []label
	BucketType          modbundle.Scale `yaml:"bucket_type"`
	BucketMultiplier    float64         `yaml:"bucket_multiplier"`
	BucketMax           uint64          `yaml:"bucket_max"`
	BucketKeys          []uint64        `yaml:"bucket_keys"`
}

// IsConfig reports whether text is a configuration of ebpf_exporter. The key metrics of a
// manifest has a list.
func IsConfig(text []byte) bool {
	var c struct{ Metrics, Tracing yaml.Node }
	return yaml.Unmarshal(text, &c) == nil && (c.Metrics.Kind == yaml.MappingNode || c.Tracing.Kind == yaml.MappingNode)
}

// Translate returns a partial manifest with the parameters and tables that a configuration
// gives to its object. The tables have the names of their maps, and complete columns.
func Translate(text []byte, spec *ebpf.CollectionSpec) (*modbundle.Manifest, error) {
	var c config
	if err := yaml.Unmarshal(text, &c); err != nil {
		return nil, err
	}
	if name := c.CgroupIDMap.Name; name != "" {
		return nil, fmt.Errorf("cgroup_id_map is not supported: map %s would stay empty, so no cgroup would match; "+
			"remove the key and the lookup, and select rows by namespace or workload", name)
	}
	m := &modbundle.Manifest{Params: make(map[string]modbundle.Literal)}
	for _, symbol := range c.Kaddrs {
		m.Params["kaddr_"+symbol] = modbundle.Literal("&" + symbol)
	}
	for i, metric := range slices.Concat(c.Metrics.Histograms, c.Metrics.Counters, c.Tracing.Spans) {
		t := translation{metric: metric, manifest: m, isHistogram: i < len(c.Metrics.Histograms)}
		if err := t.addTable(spec); err != nil {
			return nil, fmt.Errorf("%s: %w", metric.Name, err)
		}
	}
	if len(m.Tables) == 0 {
		return nil, errors.New("there are no counters, histograms or spans")
	}
	return m, nil
}

// A translation turns one metric into a table of the manifest.
type translation struct {
	metric
	isHistogram bool
	manifest    *modbundle.Manifest
	table       modbundle.Table
}

func (t *translation) addTable(spec *ebpf.CollectionSpec) error {
	source := t.Name
	if t.Ringbuf != "" {
		source = t.Ringbuf
	}
	m := spec.Maps[source]
	if m == nil {
		return fmt.Errorf("the object has no map %s", source)
	}
	t.table = modbundle.Table{Name: t.Name, Description: fmt.Sprintf("%.240s", t.Help)}
	size, err := t.addLabels()
	switch {
	case err != nil:
		return err
	case bpfobject.IsPollable(m.Type):
		err = t.poll(source, m, size)
	default:
		// An event is a span, or one occurrence of its labels. It may end with padding.
		t.table.Events, t.table.Framing = source, modbundle.Variable
	}
	if t.Ringbuf == "" {
		t.declareMetric()
	}
	t.manifest.Tables = append(t.manifest.Tables, t.table)
	return err
}

// poll completes the table of a map whose labels have keySize bytes.
func (t *translation) poll(name string, m *ebpf.MapSpec, keySize int) error {
	columns := t.table.Columns
	t.table.Poll = &modbundle.Poll{Map: name}
	for i := range columns {
		columns[i].Key = true
	}
	if n := len(columns); n > 0 && columns[n-1].Name == "cpu" && bpfobject.IsPerCPU(m.Type) {
		// This label is not part of the key.
		keySize = *columns[n-1].Offset
		columns[n-1].Type, columns[n-1].Offset, t.table.Poll.PerCPU = "u32", new(int(m.KeySize)), true
	}
	if (keySize != int(m.KeySize) && keySize != 0) || m.ValueSize != 8 {
		return fmt.Errorf("the labels have %d bytes and a value has 8, but the map has keys of %d and values of %d", keySize, m.KeySize, m.ValueSize)
	}
	value := modbundle.Column{Name: "value", Field: modbundle.NoField, Type: "u64", Offset: new(0), Role: rowset.RoleCount, Aggregate: modbundle.Counter}
	if t.isHistogram {
		value.Name = "count"
		if err := t.setBuckets(); err != nil {
			return err
		}
	}
	t.table.Columns = append(columns, value)
	return nil
}

// setBuckets makes the last label the bucket number.
func (t *translation) setBuckets() error {
	scales := []modbundle.Scale{modbundle.Exp2, modbundle.Exp2Zero, modbundle.Linear, modbundle.Fixed}
	if len(t.table.Columns) == 0 || !slices.Contains(scales, t.BucketType) {
		return errors.New("a histogram requires a label for the bucket, and the bucket_type exp2, exp2zero, linear or fixed")
	}
	c := &t.table.Columns[len(t.table.Columns)-1]
	c.Histogram, c.SumKey = t.BucketType, t.BucketMax+1
	if n := len(t.BucketKeys); t.BucketType == modbundle.Fixed && n > 0 {
		c.Bounds, c.SumKey = t.BucketKeys, t.BucketKeys[n-1]+1
	}
	c.Unit, c.Step = t.splitMultiplier()
	return nil
}

// splitMultiplier expresses the multiplier as a whole number of some unit, because bounds are
// integers. By the convention of Prometheus, the name of a metric ends with its base unit.
func (t *translation) splitMultiplier() (unit string, step uint64) {
	units := []string{""}
	switch {
	case strings.HasSuffix(t.Name, "_seconds"):
		units = []string{"s", "ms", "us", "ns"}
	case strings.HasSuffix(t.Name, "_bytes"):
		units = []string{"bytes"}
	}
	for i, unit := range units {
		n := t.BucketMultiplier * math.Pow(1000, float64(i))
		switch whole := math.Round(n); {
		case n < 0 || math.Abs(n-whole) > n*1e-9:
		case whole == 1:
			return unit, 0 // the default
		default:
			return unit, uint64(whole)
		}
	}
	return fmt.Sprintf("× %g %s", t.BucketMultiplier, units[0]), 0
}

// declareMetric keeps the name, help and labels for the Prometheus sink.
func (t *translation) declareMetric() {
	m := modbundle.Metric{Name: strings.ToLower(t.Name), Type: modbundle.MetricCounter, Help: t.table.Description}
	for _, c := range t.table.Columns {
		switch {
		case c.IsHistogram():
			m.Type = modbundle.MetricHistogram
			m.Buckets = listBounds(c)
		case c.Role == rowset.RoleCgroup:
			m.Labels = append(m.Labels, rowset.ColumnNamespace, rowset.ColumnWorkload)
		case c.Aggregate == "":
			m.Labels = append(m.Labels, c.Name)
		}
	}
	// Otherwise the sink derives a metric from the columns.
	if part := (modbundle.Manifest{Output: t.table.Output}); m.Validate(part.Schema().WithPodNames()) == nil {
		t.table.Metrics = []modbundle.Metric{m}
	}
}

// listBounds returns the upper bounds of a histogram in its base unit, or nil if there are too many.
func listBounds(c modbundle.Column) (bounds []float64) {
	buckets := c.Bounds
	for n := uint64(0); c.Histogram != modbundle.Fixed && n < min(c.SumKey, modbundle.MaxBuckets+1); n++ {
		buckets = append(buckets, n)
	}
	if len(buckets) > modbundle.MaxBuckets {
		return nil
	}
	for _, n := range buckets {
		_, high := c.Bucket(n)
		bounds = append(bounds, float64(high)/max(1, map[string]float64{"ms": 1e3, "us": 1e6, "ns": 1e9}[c.Unit]))
	}
	return bounds
}
