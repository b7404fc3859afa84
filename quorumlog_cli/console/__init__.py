"""What all commands share: options, logins, output, progress and exit statuses."""
