"""What `zoray.train` and `zoray.Run` do behind the call.

Little runs in the user's process, so that the program stays as it was. `arguments` turns the keys of a call into the
overrides of a command, with `rows` and `code` for the objects among them. `child` runs the command's own function in
another process, and `screen` shows it. `called` is the other side.

Read `calls` first. This folder may import `actors` and `zoray`, and all its neighbors but `cli`, `control` and
`commands`.
"""
