// Package dockerimage builds trivet's container image and loads it into a Docker engine.
//
// The image holds one static program, so it is written as an archive directly. That takes
// no builder, registry or emulator, and gives the same bytes on every system.
package dockerimage

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	_ "crypto/sha256" // for package digest
	"debug/elf"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
)

// Program is the path of the binary in the image.
const Program = "/trivet"

// userID is the user and the group that containers run as by default.
const userID = 10001

// mountPoints belong to userID, because a new named volume inherits the owner of its mount
// point. docker-compose.yml mounts them. Parents come first.
var mountPoints = strings.Fields(`data identity pki
	pki/clients pki/clients/developer pki/nodes pki/nodes/node-1 pki/operators pki/operators/operator
	pki/servers pki/servers/server-1 pki/servers/server-2 pki/servers/server-3`)

// An Image describes the image of one binary.
type Image struct {
	// Tag is a name such as "trivet:dev".
	Tag string
	// Binary is the path of a static Linux binary, which gives the image its architecture
	// and its time.
	Binary string
	// Version and Commit are those of the binary. They become labels.
	Version, Commit string
	// Licenses are the paths of files to put in /licenses.
	Licenses []string
}

// Arch returns the architecture of a binary in Go's terms. It fails unless the binary
// can run in the image, which has no C library.
func Arch(binary string) (string, error) {
	f, err := elf.Open(binary)
	if err != nil {
		return "", fmt.Errorf("%s is not a Linux program: %w", binary, err)
	}
	defer f.Close()
	if slices.ContainsFunc(f.Progs, func(p *elf.Prog) bool { return p.Type == elf.PT_INTERP }) {
		return "", fmt.Errorf("%s is linked dynamically; build it with CGO_ENABLED=0", binary)
	}
	switch f.Machine {
	case elf.EM_X86_64:
		return "amd64", nil
	case elf.EM_AARCH64:
		return "arm64", nil
	}
	return "", fmt.Errorf("%s is for %s, not for amd64 or arm64", binary, f.Machine)
}

// Save writes the image in the format of "docker save". It compresses the layer and not
// the archive, because older versions of "ctr images import" need a plain one.
func (i Image) Save(w io.Writer) error {
	layer, config, err := i.assemble()
	if err != nil {
		return err
	}
	var compressed bytes.Buffer
	z := gzip.NewWriter(&compressed)
	_, err = z.Write(layer)
	if err := errors.Join(err, z.Close()); err != nil {
		return err
	}
	return writeArchive(w, i.Tag, config, compressed.Bytes())
}

// assemble returns the image's only layer, uncompressed, and its configuration.
func (i Image) assemble() (layer []byte, config ocispec.Image, err error) {
	arch, err := Arch(i.Binary)
	if err != nil {
		return nil, config, err
	}
	info, err := os.Stat(i.Binary)
	if err != nil {
		return nil, config, err
	}
	layer, err = i.packLayer()
	return layer, ocispec.Image{
		Created:  new(info.ModTime().UTC().Truncate(time.Second)),
		Platform: ocispec.Platform{OS: "linux", Architecture: arch},
		Config: ocispec.ImageConfig{
			User:       fmt.Sprintf("%d:%d", userID, userID),
			Entrypoint: []string{Program},
			Labels:     map[string]string{ocispec.AnnotationVersion: i.Version, ocispec.AnnotationRevision: i.Commit},
		},
		RootFS: ocispec.RootFS{Type: "layers", DiffIDs: []digest.Digest{digest.FromBytes(layer)}},
	}, err
}

func (i Image) packLayer() ([]byte, error) {
	program, err := os.ReadFile(i.Binary)
	if err != nil {
		return nil, err
	}
	entries := []entry{{name: Program[1:], mode: 0o755, data: program}}
	for _, dir := range mountPoints {
		entries = append(entries, entry{name: dir + "/", mode: 0o755, owner: userID})
	}
	if len(i.Licenses) > 0 {
		entries = append(entries, entry{name: "licenses/", mode: 0o755})
	}
	for _, path := range i.Licenses {
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		entries = append(entries, entry{name: "licenses/" + filepath.Base(path), mode: 0o644, data: text})
	}
	var layer bytes.Buffer
	err = writeTar(&layer, entries...)
	return layer.Bytes(), err
}

func writeArchive(w io.Writer, tag string, config ocispec.Image, layer []byte) error {
	rawConfig, err := json.Marshal(config)
	if err != nil {
		return err
	}
	configName, layerName := digest.FromBytes(rawConfig).Encoded()+".json", "layer.tar"
	manifest, err := json.Marshal([]map[string]any{{"Config": configName, "RepoTags": []string{tag}, "Layers": []string{layerName}}})
	if err != nil {
		return err
	}
	return writeTar(w,
		entry{name: "manifest.json", mode: 0o644, data: manifest},
		entry{name: configName, mode: 0o644, data: rawConfig},
		entry{name: layerName, mode: 0o644, data: layer})
}

// An entry is a file of a tar archive, or a directory if its name ends with a slash.
type entry struct {
	name  string
	mode  int64
	owner int
	data  []byte
}

func writeTar(w io.Writer, entries ...entry) error {
	tw := tar.NewWriter(w)
	for _, e := range entries {
		if err := tw.WriteHeader(&tar.Header{Name: e.name, Mode: e.mode, Uid: e.owner, Gid: e.owner, Size: int64(len(e.data))}); err != nil {
			return err
		}
		if _, err := tw.Write(e.data); err != nil {
			return err
		}
	}
	return tw.Close()
}
