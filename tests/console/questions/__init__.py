"""What the console asks and shows before it acts. As a package, these files share one cluster and one browser."""
