package clientlib_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func TestReasons_MatchEnum(t *testing.T) {
	// Both maps go from a constant's name in upper case to its value.
	want, got := map[string]string{}, map[string]string{}
	for number := range fanfarev1.ErrorReason_name {
		if number != 0 {
			reason := clientlib.ReasonName(fanfarev1.ErrorReason(number))
			want["REASON"+strings.ReplaceAll(reason, "_", "")] = reason
		}
	}
	file, err := parser.ParseFile(token.NewFileSet(), "errors.go", nil, 0)
	require.NoError(t, err)
	for node := range ast.Preorder(file) {
		if spec, ok := node.(*ast.ValueSpec); ok && strings.HasPrefix(spec.Names[0].Name, "Reason") {
			require.IsType(t, &ast.BasicLit{}, spec.Values[0], spec.Names[0].Name)
			got[strings.ToUpper(spec.Names[0].Name)] = strings.Trim(spec.Values[0].(*ast.BasicLit).Value, `"`)
		}
	}
	require.Equal(t, want, got)
}
