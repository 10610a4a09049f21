package kontiki

import (
	"fmt"
	"reflect"
	"strings"

	"github.com/kontiki/kontiki/proto/clients/go/apiv1"
)

// A server refuses to store a masked object, which it recognizes by a marker in metadata.selfLink.
// For a type that drops the marker, only the client can know.

// A maskedType is a Go type into which a resource type has been read with a field mask.
type maskedType struct {
	group, resource string
	goType          reflect.Type
}

func maskedTypeOf(resource *apiv1.Resource, object any) maskedType {
	goType := reflect.TypeOf(object)
	for goType != nil && goType.Kind() == reflect.Pointer {
		goType = goType.Elem()
	}
	return maskedType{resource.Group, resource.Resource, goType}
}

// useMask returns the metadata that requests a field mask, and records that T holds masked objects.
func (a API[T]) useMask(fields []string) ([]string, error) {
	if len(fields) == 0 {
		return nil, nil
	}
	mask := strings.Join(fields, ",")
	if !isPrintableASCII(mask) {
		return nil, fmt.Errorf("the field mask %q is not printable ASCII", mask)
	}
	a.client.session.maskedTypes.Store(maskedTypeOf(a.resource, new(T)), dropsMarker[T]())
	return []string{"kontiki-fields", mask}, nil
}

func dropsMarker[T any]() bool {
	marked := map[string]any{"apiVersion": "v1", "kind": "Probe", "metadata": map[string]any{"selfLink": "marker"}}
	var decoded T
	// The server's keys are case-sensitive, unlike the fields of a struct.
	var encoded map[string]any
	if convert(marked, &decoded) != nil || convert(&decoded, &encoded) != nil {
		return true
	}
	metadata, ok := encoded["metadata"].(map[string]any)
	return !ok || metadata["selfLink"] != "marker"
}

func (a API[T]) checkIsComplete(object any) error {
	if drops, ok := a.client.session.maskedTypes.Load(maskedTypeOf(a.resource, object)); ok && drops.(bool) {
		return fmt.Errorf("cannot update %s from a %T: that type has been read with a field mask and has no "+
			"metadata.selfLink, so the object may be incomplete; send a patch", a.resource.Resource, object)
	}
	return nil
}
