version: v2
breaking:
  # The strictest category, which also protects the source of programs that use generated code.
  use: [FILE]
  # scripts/set-repository changes the path of the Go module.
  except: [FILE_SAME_GO_PACKAGE]
