// Package suites links Kubernetes' network test suites into one program for `cargo xtask conformance`.
//
// TestCatalog lists the tests and their images. TestSigNetwork and TestClusterNetworkPolicy each run the one test that
// -case names. All three write JSON to the file that -result names.
package suites

import (
	"encoding/json"
	"flag"
	"os"
	"testing"

	"k8s.io/kubernetes/test/e2e/framework"
)

var (
	caseName   = flag.String("case", "", "full name of the test to run")
	resultPath = flag.String("result", "", "file for the catalog, or for the outcome of the test")
)

// outcome is the result of one test.
type outcome struct {
	Verdict string `json:"verdict"` // "passed", "failed" or "skipped"
	Message string `json:"message"`
}

func TestMain(m *testing.M) {
	framework.RegisterCommonFlags(flag.CommandLine)
	framework.RegisterClusterFlags(flag.CommandLine)
	flag.Parse()
	framework.AfterReadingAllFlags(&framework.TestContext)
	os.Exit(m.Run())
}

func TestCatalog(t *testing.T) {
	writeResult(t, map[string][]string{
		"tests":  append(sigNetworkTests(), policyTests()...),
		"images": append(sigNetworkImages(), policyImages(t)...),
	})
}

func writeResult(t *testing.T, result any) {
	text, err := json.Marshal(result)
	check(t, err)
	check(t, os.WriteFile(*resultPath, text, 0o644))
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
