package apiv1

import (
	"os"
	"os/exec"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/descriptorpb"
)

// This compares descriptors, because the generated text differs between versions of protoc-gen-go.
func TestGeneratedCodeIsCurrent(t *testing.T) {
	dir := os.Getenv("KONTIKI_PROTO_DIR")
	if dir == "" {
		t.Skip("KONTIKI_PROTO_DIR is not set")
	}
	protoc := exec.Command("protoc", "-I"+dir, "-o/dev/stdout", "api/resources.proto")
	protoc.Stderr = os.Stderr
	encoded, err := protoc.Output()
	if err != nil {
		t.Fatal(err)
	}
	var current descriptorpb.FileDescriptorSet
	if err := proto.Unmarshal(encoded, &current); err != nil {
		t.Fatal(err)
	}
	if !proto.Equal(current.File[0], protodesc.ToFileDescriptorProto(File_api_resources_proto)) {
		t.Fatal("resources.proto has changed: run `go generate` in proto/clients/go/apiv1")
	}
}
