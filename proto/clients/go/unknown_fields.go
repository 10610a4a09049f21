package kontiki

import (
	"context"
	"encoding/json"
	"fmt"
	"reflect"

	"github.com/kontiki/kontiki/proto/clients/go/apiv1"
)

// maxUpdateAttempts limits how often an update without a resourceVersion reads the object again.
const maxUpdateAttempts = 20

// holdsAnyField returns whether a value is text or an untyped map, which lose no field.
func holdsAnyField(object any) bool {
	switch object.(type) {
	case string, []byte, json.RawMessage, *json.RawMessage, map[string]any, *map[string]any:
		return true
	}
	return false
}

// updateKnownFields sends the object together with the stored fields that its type lacks.
func (a API[T]) updateKnownFields(ctx context.Context, key Key, object any, send func([]byte) (*T, error)) (*T, error) {
	raw, err := json.Marshal(object)
	if err != nil {
		return nil, err
	}
	ref := a.Ref(key)
	// The other subresources take the whole object, and few roles allow reading them.
	if ref.Subresource != "scale" {
		ref.Subresource = ""
	}
	for attempt := 1; ; attempt++ {
		stored := &apiv1.Object{}
		err := a.client.session.call(ctx, request{method: "Get", message: &apiv1.GetRequest{Ref: ref}}, stored)
		if Reason(err) == "NotFound" {
			return send(raw)
		} else if err != nil {
			return nil, err
		}
		version := resourceVersionOf(raw)
		if version != "" && version != resourceVersionOf(stored.Raw) {
			// The server reports the conflict.
			return send(raw)
		}
		complete, err := withUnknownFields(reflect.TypeOf(object), stored.Raw, raw)
		if err != nil {
			return nil, fmt.Errorf("cannot update %s %v from a %T: %w", a.resource.Resource, key, object, err)
		}
		result, err := send(complete)
		if version != "" || Reason(err) != "Conflict" || attempt == maxUpdateAttempts {
			return result, err
		}
	}
}

func resourceVersionOf(raw []byte) string {
	var object struct {
		Metadata struct{ ResourceVersion string }
	}
	if json.Unmarshal(raw, &object) != nil {
		return ""
	}
	return object.Metadata.ResourceVersion
}

// withUnknownFields returns the wanted object with the stored one's resourceVersion, and with the
// fields that goType cannot hold.
func withUnknownFields(goType reflect.Type, stored, wanted []byte) ([]byte, error) {
	typed := reflect.New(goType).Interface()
	if err := newDecoder(stored).Decode(typed); err != nil {
		return nil, err
	}
	known, err := json.Marshal(typed)
	if err != nil {
		return nil, err
	}
	var trees [3]map[string]any
	for i, raw := range [][]byte{stored, known, wanted} {
		if err := newDecoder(raw).Decode(&trees[i]); err != nil {
			return nil, err
		}
	}
	if err := copyUnknown("", trees[0], trees[1], trees[2]); err != nil {
		return nil, err
	}
	if metadata, ok := trees[2]["metadata"].(map[string]any); ok {
		metadata["resourceVersion"] = resourceVersionOf(stored)
	}
	return json.Marshal(trees[2])
}

// copyUnknown adds to wanted what stored has and known lacks. What wanted has removed stays removed,
// with all that it contains.
func copyUnknown(path string, stored, known, wanted any) error {
	switch stored := stored.(type) {
	case map[string]any:
		knownFields, _ := known.(map[string]any)
		wantedFields, ok := wanted.(map[string]any)
		if !ok {
			return nil
		}
		for name, value := range stored {
			_, isKnown := knownFields[name]
			if _, isWanted := wantedFields[name]; !isKnown && !isWanted {
				wantedFields[name] = value
			} else if err := copyUnknown(path+"."+name, value, knownFields[name], wantedFields[name]); err != nil {
				return err
			}
		}
	case []any:
		knownItems, _ := known.([]any)
		wantedItems, _ := wanted.([]any)
		if len(knownItems) == len(stored) {
			return copyUnknownItems(path, stored, knownItems, wantedItems)
		}
	}
	return nil
}

// copyUnknownItems finds the stored item of each wanted one: it is unchanged, or has the same name or
// type.
func copyUnknownItems(path string, stored, known, wanted []any) error {
	sameField := func(field string) func(a, b any) bool {
		return func(a, b any) bool {
			first, _ := a.(map[string]any)
			second, _ := b.(map[string]any)
			value, ok := first[field].(string)
			return ok && value == second[field] && (field == "name" || first["name"] == nil)
		}
	}
	sources := map[int]int{}
	isTaken := make([]bool, len(stored))
	for _, matches := range []func(a, b any) bool{reflect.DeepEqual, sameField("name"), sameField("type")} {
		for to, item := range wanted {
			for from := range stored {
				if _, isFound := sources[to]; !isFound && !isTaken[from] && matches(known[from], item) {
					sources[to], isTaken[from] = from, true
				}
			}
		}
	}
	for from := range stored {
		if !isTaken[from] && len(sources) < len(wanted) && hasUnknown(stored[from], known[from]) {
			return fmt.Errorf("%s[%d] has fields that the type lacks, and may have been changed or replaced; "+
				"send a patch", path, from)
		}
	}
	for to, from := range sources {
		if err := copyUnknown(fmt.Sprintf("%s[%d]", path, from), stored[from], known[from], wanted[to]); err != nil {
			return err
		}
	}
	return nil
}

func hasUnknown(stored, known any) bool {
	switch stored := stored.(type) {
	case map[string]any:
		fields, _ := known.(map[string]any)
		for name, value := range stored {
			field, isKnown := fields[name]
			if !isKnown && !isZero(value) || isKnown && hasUnknown(value, field) {
				return true
			}
		}
	case []any:
		items, _ := known.([]any)
		for i := 0; i < len(stored) && i < len(items); i++ {
			if hasUnknown(stored[i], items[i]) {
				return true
			}
		}
	}
	return false
}

// isZero returns whether omitempty may have dropped a value.
func isZero(value any) bool {
	return value == nil || value == false || value == "" || value == json.Number("0")
}
