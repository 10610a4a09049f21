// Package apiv1 has the messages of the gRPC service kontiki.api.v1.Resources.
//
// Protobuf allows one package for each .proto file in a program. To also link code generated from
// `kontiki proto export`, map api/resources.proto to this package instead of generating it again.
package apiv1

//go:generate protoc -I../../.. --go_out=. --go_opt=module=github.com/kontiki/kontiki/proto/clients/go/apiv1 --go_opt=Mapi/resources.proto=github.com/kontiki/kontiki/proto/clients/go/apiv1 api/resources.proto
