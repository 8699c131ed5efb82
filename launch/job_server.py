"""Moved to `launch.job_client` and `launch.remote`."""

from launch.job_client import ENDED as ENDED  # moved
from launch.job_client import FOLDER_KEY as FOLDER_KEY  # moved
from launch.job_client import Job as Job  # moved
from launch.job_client import JobServer as JobServer  # moved
from launch.remote import listing as listing  # moved
from launch.remote import logs as logs  # moved
from launch.remote import print_output as print_output  # moved
from launch.remote import run_on_head as run_on_head  # moved
