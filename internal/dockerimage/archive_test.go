package dockerimage

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"debug/elf"
	"encoding/binary"
	"encoding/json"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// writeELF returns the path of a program with one empty segment.
func writeELF(t *testing.T, machine elf.Machine, segment elf.ProgType) string {
	header := elf.Header64{
		Ident: [16]byte{0x7f, 'E', 'L', 'F', byte(elf.ELFCLASS64), byte(elf.ELFDATA2LSB), 1}, Version: 1,
		Type: uint16(elf.ET_EXEC), Machine: uint16(machine), Phoff: 64, Phentsize: 56, Phnum: 1,
	}
	data := must(binary.Append(nil, binary.LittleEndian, header))
	data = must(binary.Append(data, binary.LittleEndian, elf.Prog64{Type: uint32(segment)}))
	path := filepath.Join(t.TempDir(), "program")
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func untar(archive []byte) (map[string][]byte, map[string]*tar.Header) {
	files, headers := map[string][]byte{}, map[string]*tar.Header{}
	r := tar.NewReader(bytes.NewReader(archive))
	for h, err := r.Next(); err == nil; h, err = r.Next() {
		files[h.Name], headers[h.Name] = must(io.ReadAll(r)), h
	}
	return files, headers
}

func TestSave(t *testing.T) {
	for machine, arch := range map[elf.Machine]string{elf.EM_X86_64: "amd64", elf.EM_AARCH64: "arm64"} {
		image := Image{Tag: "trivet:1", Binary: writeELF(t, machine, elf.PT_LOAD), Version: "v1", Licenses: []string{"../../LICENSE"}}
		var archive bytes.Buffer
		if err := image.Save(&archive); err != nil {
			t.Fatal(err)
		}
		files, _ := untar(archive.Bytes())
		var manifest []struct {
			Config           string
			RepoTags, Layers []string
		}
		var config ocispec.Image
		if json.Unmarshal(files["manifest.json"], &manifest) != nil || json.Unmarshal(files[manifest[0].Config], &config) != nil {
			t.Fatalf("invalid manifest or configuration: %s", files["manifest.json"])
		}
		if manifest[0].RepoTags[0] != image.Tag || config.OS != "linux" || config.Architecture != arch || config.Config.User != "10001:10001" {
			t.Errorf("%s: got %+v and %+v", arch, manifest, config)
		}
		layer := must(io.ReadAll(must(gzip.NewReader(bytes.NewReader(files[manifest[0].Layers[0]])))))
		if got := digest.FromBytes(layer); got != config.RootFS.DiffIDs[0] {
			t.Errorf("the layer is %s, but the configuration names %s", got, config.RootFS.DiffIDs)
		}
		files, headers := untar(layer)
		// Windows has no mode to copy.
		if !bytes.Equal(files["trivet"], must(os.ReadFile(image.Binary))) || headers["trivet"].Mode != 0o755 {
			t.Errorf("the program differs or is not executable: %+v", headers["trivet"])
		}
		if data := headers["data/"]; data.Typeflag != tar.TypeDir || data.Uid != 10001 || len(files["licenses/LICENSE"]) == 0 {
			t.Errorf("/data is %+v, and the license has %d bytes", data, len(files["licenses/LICENSE"]))
		}
	}
}

func TestSaveRefusesProgramsThatCannotRun(t *testing.T) {
	for want, path := range map[string]string{
		"not a Linux program":    "../../LICENSE",
		"linked dynamically":     writeELF(t, elf.EM_X86_64, elf.PT_INTERP),
		"not for amd64 or arm64": writeELF(t, elf.EM_RISCV, elf.PT_LOAD),
	} {
		if err := (Image{Binary: path}).Save(io.Discard); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Save() = %v, want %q", err, want)
		}
	}
}
