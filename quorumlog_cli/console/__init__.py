"""Infrastructure shared by all commands: options, logins, output, progress and exit statuses."""
